"""Tenants: create and change them, count what they use, and hold them to their quotas.

service.py    /v1/tenants: creates, changes and deletes them, and applies them to this node
deletion.py   makes sure that a new tenant inherits nothing from a deleted one of the same name
usage.py      asks all nodes what each tenant uses, and limits the scheduler

A tenant is a setting (`node.config.setting`). `node.runtime.quotas` refuses submits, `node.spec.tenant_grants` says
what tasks may reach, and `node.api.access` what tokens may ask.
"""
