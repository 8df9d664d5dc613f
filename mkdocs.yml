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
      - Installation: install.md
      - Tutorial: tutorial.md
      - Concepts: concepts.md
      - What it cannot do: alternatives.md
  - Guides:
      - Whole jobs:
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
          - Several regions: regions.md
          - Sites behind firewalls: sites.md
          - Deploy a folder from git: guides/tasks-in-git.md
          - Airflow and dbt: guides/airflow-and-dbt.md
          - Load a warehouse: guides/warehouses.md
      - Topics:
          - Copy with one command: copy.md
          - Connections: connections.md
          - Cloud roles and secrets from commands: cloud-roles.md
          - Azure, GCS and SFTP: places.md
          - Several tables in one task: streams.md
          - Change data capture: changes.md
          - Compare a copy with its source: diff.md
          - Migrate a database: migrate.md
          - Cursors and state: state.md
          - Scheduling: scheduling.md
          - Read here, write there: placement.md
          - Dependencies and steps: orchestration.md
          - Control tasks with curl: curl.md
          - Rate and concurrency limits: rates.md
      - Examples: repository/examples/README.md
      - Troubleshooting: troubleshooting.md
  - Reference:
      - Task file: task-file.md
      - Commands: commands.md
      - Python client: client.md
      - Writing a plugin: writing-plugins.md
      - Plugin API: api/plugins.md
      - Client API: api/client.md
      - Results of the client: api/results.md
      - Types: types.md
      - Database privileges: privileges.md
      - Structure in a migration: migration-structure.md
      - Guarantees: guarantees.md
      - Doubts and gaps: doubts.md
      - node.toml: repository/node.example.toml.md
      - Change log: repository/CHANGELOG.md
      - Sources, sinks and transforms:
          - Overview: plugins/README.md
          - SQL databases: plugins/sql.md
          - Changes from PostgreSQL: plugins/postgresql-changes.md
          - Changes from MySQL: plugins/mysql-changes.md
          - Other SQL databases: plugins/sqlalchemy.md
          - DuckDB: plugins/duckdb.md
          - REST APIs: plugins/http.md
          - All file formats: plugins/files.md
          - CSV: plugins/csv.md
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
  - Operating:
      - Running a mesh:
          - Overview: operating.md
          - Deployment files: repository/examples/deploy/README.md
          - Settings: settings.md
          - Node roles: node-roles.md
          - Resources: resources.md
          - Cache: cache.md
          - External stores: stores.md
          - Several meshes: meshes.md
          - Limits: limits.md
      - Monitoring:
          - Web page: page.md
          - A task on the web page: page-task.md
          - Terminal: watching.md
          - Alerts: alerts.md
          - Predictions and anomalies: predictions.md
      - Protecting data:
          - Backup and restore: backup.md
          - Encryption at rest: encryption.md
          - Retention and erasure: retention.md
      - Access and security:
          - Security: SECURITY.md
          - Hardening: hardening.md
          - Tenants: tenants.md
          - Options of a site: site-options.md
          - OpenID Connect: sign-in.md
  - Internals:
      - How the mesh works: internals/mesh.md
      - Architecture: internals/architecture.md
      - The state in a sink: internals/sink-state.md
      - Heuristics: internals/heuristics.md
      - Developing: internals/developing.md
      - Contributing: repository/CONTRIBUTING.md
      - Releasing: internals/releasing.md
      - Measurements:
          - Performance: internals/performance.md
          - Scheduling and limits: internals/scheduling-figures.md
          - Scalability: internals/scalability.md
          - Failover: internals/failover.md
          - Membership: internals/membership.md
          - Regions: internals/regions.md
          - Soak test: internals/soak.md
          - Mutation tests: internals/mutants.md
