# The sample application of the guides. `web` calls http://api.
name: shop

x-application: &application
  image: python # it also has curl
  entrypoint: [python3, /app.py]
  volumes: ["./app.py:/app.py:ro,z"]
  expose: [80]
  init: true
  restart: unless-stopped
  runtime: mesh

services:
  web:
    <<: *application
    command: [web, "80", 0.0.0.0]

  api:
    <<: *application
    command: [api v1, "80", 0.0.0.0]
    labels: {mesh.meta.version: v1}

  # The remaining services start only when you name them, as in `docker compose up -d api-v2`.

  api-v2: # a new version, as a second instance of shop-api
    <<: *application
    command: [api v2, "80", 0.0.0.0]
    labels: {mesh.service: shop-api, mesh.port: "80", mesh.meta.version: v2}
    profiles: [optional]

  api-next: # the same version as a service of its own, shop-api-next
    <<: *application
    command: [api v2, "80", 0.0.0.0]
    profiles: [optional]

  jobs: # a caller that shares no network with api, as on another host
    <<: *application
    command: [jobs, "80", 0.0.0.0]
    networks: [jobs]
    labels: {mesh.upstreams: api=shop-api, mesh.meta.namespace: prod, mesh.meta.service-account: billing}
    profiles: [optional]

  login: # a provider for external authorization
    image: quay.io/oauth2-proxy/oauth2-proxy
    command: [--config=/sample/oauth2-proxy.cfg]
    volumes: [".:/sample:ro,z"]
    expose: [4180]
    restart: unless-stopped
    runtime: mesh
    profiles: [optional]

networks: {jobs: {}}
