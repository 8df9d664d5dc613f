# `make docs` builds the site in site/. `make docs-serve` shows it at http://127.0.0.1:8000.
site_name: collect-node
site_description: Copy data from databases, APIs and files, with one command or on a mesh of hosts
strict: true
use_directory_urls: false
hooks: [tests/docs/hooks.py]
not_in_nav: /repository/
extra_css: [site.css]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false  # the site loads nothing from other hosts
  icon:
    logo: material/database-arrow-right
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.tabs
    - search.highlight
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Switch to light mode}

plugins:
  - search:
      separator: '[\s\-_.,:;!?=/()\[\]"`]+'
  - autorefs:
      link_titles: false  # they would show the private modules
  - mkdocstrings:
      enable_inventory: false
      handlers:
        python:
          options:
            extensions: [tests/docs/public_api.py]
            docstring_options: {returns_multiple_items: false}
            docstring_section_style: list
            filters: ["!^_", "^__call__$"]
            group_by_category: false
            heading_level: 3
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true

markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # the same anchors as on GitHub

nav:
  - Get started:
      - Overview: index.md
      - Installation: start/install.md
      - Tutorial: start/tutorial.md
      - Concepts: start/concepts.md
      - Glossary: start/glossary.md
      - What it cannot do: start/alternatives.md
  - Guides:
      - All guides: guides/README.md
      - Sample databases: guides/setup.md
      - Database to lake: guides/database-to-lake.md
      - Keep a copy up to date: guides/keep-up-to-date.md
      - Move an application to PostgreSQL: guides/move-an-application.md
      - Replace Debezium: guides/replace-debezium.md
      - API to database: guides/api-to-database.md
      - Files to database: guides/files-to-database.md
      - Load yesterday: guides/daily-loads.md
      - Cron, CI and containers: guides/cron-and-containers.md
      - Python and notebooks: guides/python-and-notebooks.md
      - Use it from an application: guides/application.md
      - A source in ten lines of Python: guides/python-source.md
      - Filter, compute and mask: guides/filter-compute-mask.md
      - Scrape a shop: guides/scrape-a-shop.md
      - Collect 10,000 URLs: guides/many-urls.md
      - List items, then fetch their details: guides/items.md
      - Many customer databases: guides/many-databases.md
      - Many hosts: guides/many-hosts.md
      - Sites behind firewalls: guides/remote-sites.md
      - Deploy a folder from git: guides/tasks-in-git.md
      - Airflow and dbt: guides/airflow-and-dbt.md
      - Load a warehouse: guides/warehouses.md
      - Examples: repository/examples/README.md
  - Tasks:
      - Reading: tasks/reading.md
      - Writing: tasks/writing.md
      - Reloading and starting over: tasks/reloading.md
      - When the source goes back: tasks/restored-sources.md
      - Control and priorities: tasks/control.md
      - Failures and retries: tasks/failures.md
      - Batches and bulk submits: tasks/batches.md
      - Targets: tasks/targets.md
      - Connections: tasks/connections.md
      - Cloud roles and secrets from commands: tasks/cloud-roles.md
      - Several tables in one task: tasks/tables.md
      - Several sinks: tasks/sinks.md
      - Change data capture: tasks/changes.md
      - Doubts and gaps: tasks/doubts.md
      - Sink consistency checks: tasks/sink-checks.md
      - Scheduling: tasks/scheduling.md
      - Due times: tasks/due-times.md
      - Dependencies and steps: tasks/orchestration.md
      - Projects: tasks/projects.md
      - Read here, write there: tasks/placement.md
      - Rate and concurrency limits: tasks/rates.md
      - Cache: tasks/cache.md
      - Predictions and anomalies: tasks/predictions.md
  - Standalone:
      - Copy with one command: standalone/copy.md
      - Following changes: standalone/follow.md
      - Interrupted and repeated copies: standalone/resuming.md
      - Compare a copy with its source: standalone/diff.md
      - Migrate a database: standalone/migrate.md
      - Structure in a migration: standalone/migration-structure.md
  - Operate:
      - The mesh:
          - Running a mesh: operate/mesh.md
          - Deploying nodes: operate/deploy.md
          - Upgrading: operate/upgrade.md
          - Sizing and tuning: operate/sizing.md
          - Settings: operate/settings.md
          - Tenants: operate/tenants.md
          - External stores: operate/stores.md
      - Several locations:
          - Several regions: operate/regions.md
          - Sites behind firewalls: operate/sites.md
          - Recovering a site: operate/site-recovery.md
          - Several meshes: operate/meshes.md
      - Monitoring:
          - Terminal, health and metrics: operate/monitoring.md
          - Web page: operate/web-page.md
          - Alerts: operate/alerts.md
          - Troubleshooting: operate/troubleshooting.md
      - Protecting data:
          - Backup and restore: operate/backup.md
          - Replacing a node whose disk is lost: operate/lost-disk.md
          - Retention and erasure: operate/retention.md
  - Security:
      - Security: SECURITY.md
      - Threat model: security/threat-model.md
      - Hardening: security/hardening.md
      - Access, roles and the audit log: security/access.md
      - Secrets: security/secrets.md
      - Encryption at rest: security/encryption.md
      - Database privileges: security/privileges.md
      - Trust between sites and the main mesh: security/site-trust.md
  - Develop:
      - Control tasks with curl: develop/curl.md
      - Python client: develop/client.md
      - Locks: develop/locks.md
      - Permits: develop/permits.md
      - Writing a plugin: develop/writing-plugins.md
      - Exactly-once sinks and capabilities: develop/writing-sinks.md
      - Adding an SQL dialect: develop/sql-dialects.md
  - Plugins:
      - Overview: plugins/README.md
      - SQL databases: plugins/sql.md
      - Write to SQL databases: plugins/sql-sink.md
      - Changes from PostgreSQL: plugins/postgresql-changes.md
      - Changes from MySQL: plugins/mysql-changes.md
      - Other SQL databases: plugins/sqlalchemy.md
      - DuckDB: plugins/duckdb.md
      - REST APIs: plugins/http.md
      - Delivery and errors of APIs: plugins/http-delivery.md
      - Write to webhooks: plugins/http-sink.md
      - All file formats: plugins/files.md
      - Azure, GCS and SFTP: plugins/places.md
      - CSV: plugins/csv.md
      - Titles and totals in CSV: plugins/csv-layout.md
      - Parquet: plugins/parquet.md
      - Delta Lake: plugins/delta.md
      - JSON Lines: plugins/jsonl.md
      - JSON: plugins/json.md
      - Excel: plugins/excel.md
      - XML: plugins/xml.md
      - Avro: plugins/avro.md
      - Apache Iceberg: plugins/iceberg.md
      - Lines of text: plugins/lines.md
      - ClickHouse: plugins/clickhouse.md
      - MongoDB: plugins/mongodb.md
      - Changes from MongoDB: plugins/mongodb-changes.md
      - Redis: plugins/redis.md
      - Read from Kafka: plugins/kafka.md
      - Write to Kafka: plugins/kafka-sink.md
      - Debezium's change events: plugins/debezium.md
      - RabbitMQ: plugins/rabbitmq.md
      - Web sites and feeds: plugins/web.md
      - Logins, JavaScript and downloads: plugins/web-sessions.md
      - Singer, Airbyte and programs: plugins/programs.md
      - The fields transform: plugins/fields.md
      - The python source: plugins/python-source.md
      - The python transform: plugins/python.md
      - The schema transform: plugins/schema.md
      - Benchmark plugins: plugins/bench.md
  - Reference:
      - Task file: reference/task-file.md
      - Commands: reference/commands.md
      - HTTP API: reference/http-api.md
      - Metrics: reference/metrics.md
      - Error codes: reference/errors.md
      - Types: reference/types.md
      - Types of Python values: reference/python-types.md
      - Guarantees: reference/guarantees.md
      - Size limits: reference/limits.md
      - Plugin API: reference/api/plugins.md
      - Client API: reference/api/client.md
      - Results of the client: reference/api/results.md
      - node.toml: repository/node.example.toml.md
      - Change log: repository/CHANGELOG.md
  - Internals:
      - How the mesh works: internals/mesh.md
      - One task, from POST to succeeded: internals/task-path.md
      - Architecture: internals/architecture.md
      - The life of a row: internals/life-of-a-row.md
      - Bundles of small tasks: internals/bundles.md
      - The state in a sink: internals/sink-state.md
      - An example of that state: internals/sink-state-example.md
      - Heuristics: internals/heuristics.md
      - Developing: internals/developing.md
      - Extending the node: internals/extending.md
      - Testing: internals/testing.md
      - Glossary of the code: internals/code-glossary.md
      - Contributing: repository/CONTRIBUTING.md
      - Releasing: internals/releasing.md
      - Benchmarks: internals/benchmarks.md
