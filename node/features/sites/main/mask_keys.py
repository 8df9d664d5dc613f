"""Warns if the sites of a task hash with different mask keys. Their records are still stored, as it may be intended.

A site reports only a slow hash of each key; see `Backlog.mask_keys`.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping

from collect_node.plurals import abbreviate_names
from collect_node.schema.sites import SiteTask
from node.features.sites.main.catalog import SiteTaskEntry


class MaskKeyComparison:
    def __init__(self) -> None:
        self._groups = defaultdict[str, dict[str, dict[str, list[str]]]](lambda: defaultdict(dict))
        """Task -> secret -> the hash of a value -> the sites that have it."""

    def add_site(self, entry: SiteTaskEntry, site: str, mask_keys: Mapping[str, str]) -> None:
        """Note the keys of a site. Only secrets that the task names count, so a site cannot put text into a warning."""
        for secret in entry.mask_secrets:
            if secret in mask_keys:
                self._groups[entry.id][secret].setdefault(mask_keys[secret], []).append(site)

    def list_warnings(self, task: SiteTask) -> Iterator[str]:
        """Warn at a site, unless more sites have its key than any other."""
        for secret, groups in self._groups.get(task.task, {}).items():
            own = next((sites for sites in groups.values() if task.site in sites), [])
            other = max((sites for sites in groups.values() if sites is not own), key=len, default=[])
            if own and len(other) >= len(own):
                tenant = "" if task.tenant == "default" else f" --tenant {task.tenant}"
                yield (
                    f"the mask_key {secret} has another value than at {abbreviate_names(other)}, so equal values have "
                    "different hashes in the sink; unless that is intended, store the same value at this site with "
                    f"`collect secrets set {secret}`, then run `collect run {task.name} --site {task.site}{tenant} "
                    "--full-refresh`"
                )
