"""The calls that `mesh workloads leave` lists as ending."""

from mesh.workloads.departure import ending_calls
from mesh.workloads.labels import Labels


def test_a_neighbour_is_not_listed_as_a_caller_that_loses_access():
    containers = [
        Labels(service="shop-api", project="shop", callers=("shop-web", "shop-remote", "blog-web")),
        Labels(service="shop-web", project="shop"),
        Labels(service="blog-web", project="blog"),
    ]
    assert next(ending_calls(containers, (), {})) == "to shop-api from blog-web, shop-remote"
