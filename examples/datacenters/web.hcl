service {
  name = "web"
  port = 8081
  connect {
    sidecar_service {
      proxy {
        upstreams = [
          { destination_name = "api", local_bind_port = 9191 },
          { destination_name = "api", local_bind_port = 9292, datacenter = "west" },
        ]
      }
    }
  }
}
