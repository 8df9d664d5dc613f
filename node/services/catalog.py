"""Lists the services that a node runs."""

from node.features.sites.main.service import SiteService
from node.features.sites.uplink.service import UpstreamService
from node.service import Service
from node.services.access.service import AccessService
from node.services.alerts.service import AlertService
from node.services.audit.service import AuditService
from node.services.backup.service import BackupService
from node.services.cache.service import CacheService
from node.services.cluster.service import ClusterService
from node.services.code import CodeService
from node.services.conflicts.service import ConflictService
from node.services.connectors import ConnectorService
from node.services.doctor import DoctorService
from node.services.enrollment import EnrollmentService
from node.services.events import EventService
from node.services.external_stores.service import MirrorService
from node.services.health_checks import HealthCheckService
from node.services.locks import LockService
from node.services.metrics import MetricsService
from node.services.outages import OutageService
from node.services.page.service import PageService
from node.services.resources.service import ResourceService
from node.services.retention.service import RetentionService
from node.services.secrets.service import SecretService
from node.services.settings.service import SettingService
from node.services.sink_sessions import SessionService
from node.services.tasks.service import TaskService
from node.services.tenants.service import TenantService
from node.services.throughput import ThroughputService
from node.services.verify.verifier import VerifyService
from node.services.warming import WarmingService

SERVICES: tuple[type[Service], ...] = (
    TaskService,
    ClusterService,
    SettingService,
    ConflictService,
    ResourceService,
    OutageService,
    HealthCheckService,
    EventService,
    LockService,
    CacheService,
    SessionService,
    WarmingService,
    EnrollmentService,
    AccessService,
    TenantService,
    AuditService,
    SecretService,
    SiteService,
    ConnectorService,
    CodeService,
    MirrorService,
    VerifyService,
    BackupService,
    RetentionService,
    DoctorService,
    MetricsService,
    ThroughputService,
    AlertService,
    UpstreamService,
    PageService,
)
