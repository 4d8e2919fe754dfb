"""Traffic metrics: the sidecars' request counts, stored for an hour and aggregated across the cluster.

`counts` has the counters and their statistics, `memory` one agent's history, and `report` the cluster-wide aggregation.
`instances` has the outcomes by instance, `routes` those by route, and `egress` the external hosts that services use.
`history` and `trends` find what is normal, `symptoms` compares an edge with that, and `suspects` ranks the causes.
`gaps` finds traffic that has stopped, and `hosts` the host or the link that several degraded services share.
`catalog` has the health and the nodes of the services.
"""
