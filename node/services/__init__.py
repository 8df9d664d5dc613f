"""The capabilities of a node, one module or folder each. To add one, see `node.service`; then add its class here."""

from node.service import Service
from node.services.access.service import Access
from node.services.alerts.service import Alerts
from node.services.audit.service import AuditService
from node.services.backup.service import Backup
from node.services.cache.service import CacheService
from node.services.cluster.service import ClusterService
from node.services.doctor.service import Doctor
from node.services.enrollment import EnrollmentService
from node.services.events import Events
from node.services.locks import LockService
from node.services.metrics.service import Metrics
from node.services.mirrors.service import Stores
from node.services.page.service import Page
from node.services.resources.service import Resources
from node.services.retention.service import Retention
from node.services.secrets import SecretService
from node.services.settings.service import SettingService
from node.services.tasks.service import Tasks
from node.services.tenants.service import TenantService
from node.services.throughput import ThroughputService
from node.services.verify.verifier import Verify
from node.services.warming import Warming

SERVICES: tuple[type[Service], ...] = (
    Tasks,
    ClusterService,
    SettingService,
    Resources,
    Events,
    LockService,
    CacheService,
    Warming,
    EnrollmentService,
    Access,
    TenantService,
    AuditService,
    SecretService,
    Stores,
    Verify,
    Backup,
    Retention,
    Doctor,
    Metrics,
    ThroughputService,
    Alerts,
    Page,
)
