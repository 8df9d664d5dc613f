"""Tenants: create and change them, count what they use, and hold them to their quotas.

routes.py     /v1/tenants
tenants.py    creates, changes and deletes them
usage.py      asks all nodes what each tenant uses, and limits the scheduler
portions.py   divides the quota `running` among the nodes
daily.py      the records and bytes of today

A tenant is a setting (`node.config.tenants`). `node.runtime.quotas` refuses submits, `node.spec.tenant_grants` says
what
tasks may reach, and `node.api.access` what tokens may ask.
"""
