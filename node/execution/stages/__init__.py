"""The features of a pipeline. Each is a `Stage`; `assembly.list_stages` lists them all, and says when each is needed.

To add one, see "Adding a stage" in docs/internals/architecture.md.

Within `node.execution`, it may import `host`, `pipeline` and `checks`.
"""
