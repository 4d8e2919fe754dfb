Kind = "service-router"
Name = "shop-api"
Routes = [
  {
    Match       = { HTTP = { Header = [{ Name = "x-canary", Exact = "true" }] } }
    Destination = { ServiceSubset = "v2" }
  },
  {
    Match       = { HTTP = { PathPrefix = "/beta/" } }
    Destination = { ServiceSubset = "v2" }
  },
]
