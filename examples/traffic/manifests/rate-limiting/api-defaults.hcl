Kind = "service-defaults"
Name = "shop-api"
RateLimits = {
  InstanceLevel = {
    RequestsPerSecond = 1
    RequestsMaxBurst  = 5
    Routes = [
      { PathPrefix = "/health", RequestsPerSecond = 1000 },
    ]
  }
}
