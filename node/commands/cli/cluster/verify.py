"""`collect cluster verify`: compares what the mesh stores with what was written."""

import sys
from typing import Any

from collect_node import AsyncClient
from collect_node.plurals import format_count
from collect_node.schema.tasks import Finding, VerifyLine, VerifySummary
from node.commands.cli.session import DEFAULT_ENDPOINT, Endpoint, Flag, Output, call_mesh
from node.commands.cli.tasks.show import NodeNames, with_node_names
from node.commands.terminal.failures import CommandError, choose_exit_code
from node.commands.terminal.output import print_result


def verify_data(
    *, repair: Flag = False, deep: Flag = False, output: Output = "table", endpoint: Endpoint = DEFAULT_ENDPOINT
) -> int:
    """Compare the logs, replicas and published files of the whole mesh, and repair differences.

    Only sinks that are folders are read. Others, such as S3, SQL and MongoDB, are listed as not checked, and so are
    nodes that cannot be reached.

    Exit codes: 0 no differences or all repaired, 1 some remain, 3 something could not be checked. For
    example:

        collect cluster verify
        collect cluster verify --repair

    Args:
        repair: Repair logs from memory, archives from other replicas, and manifests from the commit records.
        deep: Read every published file and compare its checksum.
    """
    lines, names = call_mesh(
        endpoint, with_node_names(lambda client: _fetch_verify_results(client, repair=repair, deep=deep))
    )
    findings = [line.finding for line in lines if line.finding is not None]
    summary = lines[-1].summary if lines else None
    if summary is None:
        raise CommandError("the verification was interrupted; run it again")

    rows = [_build_finding_row(finding) for finding in findings]
    if output == "table":
        if rows:
            named = [{column: _substitute_node_names(value, names) for column, value in row.items()} for row in rows]
            print_result(findings, named, output)
        for remedy in sorted({finding.remedy for finding in findings if finding.remedy and not finding.repaired}):
            print(f"remedy: {remedy}")
        if summary.parts and not deep:
            print("note: only the sizes of published files were compared; --deep checks their content")
        print(_format_verify_summary(summary))
    else:
        print_result({"findings": findings, "summary": summary} if output == "json" else findings, rows, output)

    return choose_exit_code(failed=summary.differences > 0, partly=summary.unchecked > 0)


async def _fetch_verify_results(client: AsyncClient, *, repair: bool, deep: bool) -> list[VerifyLine]:
    """Return all lines except those about progress, which are shown on a terminal."""
    results = []
    show_progress = sys.stderr.isatty()
    async for line in client.verify_data(repair=repair, deep=deep):
        if line.finding is not None or line.summary is not None:
            results.append(line)
        elif show_progress:
            print(f"\r{line.stage:<12} {line.done:>6,} of {line.total:,}\x1b[K", end="", file=sys.stderr, flush=True)
    if show_progress:
        print("\r\x1b[K", end="", file=sys.stderr, flush=True)
    return results


def _build_finding_row(finding: Finding) -> dict[str, Any]:
    location = finding.file if finding.offset is None else f"{finding.file} byte {finding.offset}"
    return {
        "kind": finding.kind,
        "node": finding.node or None,
        "where": " ".join(filter(None, (finding.task, finding.slot and f"slot {finding.slot}", location))) or None,
        "what": finding.what,
        "repaired": finding.repaired,
    }


def _substitute_node_names(value: Any, names: NodeNames) -> Any:
    """Replace node ids in a text by their names. Other values stay as they are."""
    if isinstance(value, str):
        for node, name in names.items():
            value = value.replace(node, name)
    return value


def _format_verify_summary(summary: VerifySummary) -> str:
    checked = (
        f"{format_count(summary.nodes, 'node')}, {format_count(summary.slots, 'slot')}, "
        f"{format_count(summary.envelopes, 'envelope')}, "
        f"{format_count(summary.archived, 'archived batch', 'archived batches')}, "
        f"{format_count(summary.tasks, 'task')} with files, {format_count(summary.parts, 'part')}"
    ) + "".join(f", the mirror in {store}" for store in summary.stores)
    if not (summary.differences or summary.repaired or summary.unchecked):
        return f"{checked}: all sound"
    return (
        f"{checked}: {format_count(summary.differences, 'difference')}, {summary.repaired} repaired, "
        f"{summary.unchecked} not checked"
    )
