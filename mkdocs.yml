site_name: Mesh
site_description: A service mesh for hosts, VMs, containers and Kubernetes
docs_dir: docs
site_dir: .site
use_directory_urls: false # the pages open from a folder, without a server
theme:
  name: material
  font: false # the site loads nothing from the internet
  features: [navigation.tabs, navigation.indexes, content.tabs.link, navigation.top, content.code.copy, search.suggest]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: material/weather-night, name: Dark }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: material/weather-sunny, name: Light }
plugins: [search, offline]
extra: { polyfills: [assets/iframe-worker.js] } # with `offline`, search works from a folder
hooks: [docs/generated_pages.py, docs/example_pages.py, docs/local_assets.py]
exclude_docs: |
  *.py
markdown_extensions:
  - admonition
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - { name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format "" }
  - pymdownx.tabbed: { alternate_style: true }
  - toc: { permalink: true }
validation: { omitted_files: warn, anchors: warn, unrecognized_links: warn }
nav:
  - Home: index.md
  - Get started:
      - tutorial/index.md
      - tutorial/compose.md
      - how-to/install.md
      - how-to/run-agents.md
      - how-to/choose-how-to-join.md
      - how-to/production-checklist.md
      - tutorial/sample-application.md
  - Concepts:
      - concepts/overview.md
      - concepts/request-routing.md
      - concepts/identity-and-mtls.md
      - concepts/failures.md
      - concepts/comparison.md
      - concepts/gossip-and-raft.md
      - concepts/security-model.md
      - concepts/coming-from-consul.md
      - concepts/glossary.md
  - How-to guides:
      - Applications:
          - how-to/compose.md
          - how-to/units.md
          - how-to/self-registration.md
          - how-to/catalog-readers.md
          - how-to/add-a-service.md
          - how-to/health-checks.md
          - how-to/dns.md
          - how-to/protocols.md
          - how-to/primary-and-replicas.md
          - how-to/zero-downtime-deployments.md
      - Publishing:
          - how-to/ingress.md
          - how-to/https.md
          - how-to/login.md
      - Access:
          - how-to/intentions.md
          - how-to/learn-intentions.md
          - how-to/laptops-and-ci.md
          - how-to/authorization-policies.md
          - how-to/namespaces.md
          - how-to/jwt.md
          - how-to/external-authorization.md
      - Egress:
          - how-to/external-services.md
          - how-to/egress-gateway.md
      - Traffic:
          - how-to/traffic-splitting.md
          - how-to/header-routing.md
          - how-to/retries-and-timeouts.md
          - how-to/retry-dialed-calls.md
          - how-to/overload.md
          - how-to/load-balancing.md
          - how-to/rate-limiting.md
          - how-to/wait-for-changes.md
          - how-to/istio-and-gateway-api.md
      - Observing:
          - how-to/troubleshooting.md
          - how-to/incidents.md
          - how-to/web-ui.md
          - how-to/metrics.md
          - how-to/logs-and-traces.md
          - how-to/audit-log.md
      - Operating:
          - how-to/emergencies.md
          - how-to/server-outages.md
          - how-to/notifications.md
          - how-to/add-or-remove-host.md
          - how-to/admission.md
          - how-to/backup-and-restore.md
          - how-to/upgrade.md
          - how-to/sizing.md
          - how-to/certificates.md
          - how-to/acl-tokens.md
          - how-to/fleets.md
          - how-to/wireguard.md
      - Several clusters:
          - how-to/multiple-datacenters.md
          - how-to/peering.md
          - how-to/mesh-gateways.md
          - how-to/regional-failover.md
      - Other setups:
          - how-to/agent-image.md
          - how-to/hardening.md
          - how-to/transparent-proxy.md
          - how-to/envoy.md
          - how-to/nomad.md
      - Migration:
          - how-to/migrate-from-consul.md
          - how-to/migrate-from-ingress-nginx.md
          - how-to/migrate-from-app-mesh-or-linkerd.md
  - Kubernetes:
      - kubernetes/index.md
      - kubernetes/install.md
      - kubernetes/vms.md
      - kubernetes/resources.md
      - kubernetes/troubleshooting.md
      - kubernetes/services.md
      - kubernetes/differences.md
      - kubernetes/identity.md
      - kubernetes/node-mode.md
      - kubernetes/sidecar-mode.md
      - kubernetes/gateways.md
      - kubernetes/monitoring.md
      - kubernetes/canaries.md
      - kubernetes/annotations.md
      - kubernetes/migrating.md
      - kubernetes/istio-tasks.md
  - Reference:
      - Services and traffic:
          - reference/service-definition.md
          - reference/service-ports.md
          - reference/workloads.md
          - reference/traffic.md
          - reference/rules-and-paths.md
          - reference/transparency.md
          - reference/input-files.md
          - reference/resources.md
          - reference/http2.md
          - reference/connection-reuse.md
          - reference/redirection.md
      - Gateways:
          - reference/gateways.md
          - reference/gateway-resources.md
          - reference/ingress-annotations.md
      - Security:
          - reference/intentions.md
          - reference/acl.md
          - reference/egress.md
      - Operations:
          - reference/ports.md
          - reference/files.md
          - reference/limits.md
          - reference/metrics.md
          - reference/response-flags.md
          - reference/maturity.md
          - reference/test-results.md
          - benchmarks.md
      - Integrations:
          - reference/http-api.md
          - reference/envoy.md
          - reference/migrate-consul.md
          - reference/library.md
  - Commands and API: # the generated references
      - reference/cli.md
      - reference/repeated-commands.md
      - reference/configuration.md
      - reference/findings.md
      - reference/resource-reference.md
      - reference/api-reference.md
  - Architecture: architecture.md
