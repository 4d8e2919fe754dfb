# Each datacenter skips its own name, so one entry serves both.
Kind = "service-resolver"
Name = "api"
Failover = {
  "*" = { Datacenters = ["east", "west"] }
}
