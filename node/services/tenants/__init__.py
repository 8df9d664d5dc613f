"""Tenants: create and change them, count what they use, and hold them to their quotas.

tenants.py    /v1/tenants: creates, changes and deletes them
usage.py      asks all nodes what each tenant uses, and limits the scheduler
daily.py      the records and bytes of today

A tenant is a setting (`node.config.setting`). `node.runtime.quotas` refuses submits, `node.spec.tenant_grants` says
what tasks may reach, and `node.api.access` what tokens may ask.
"""
