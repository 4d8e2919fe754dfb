"""A CORS policy as settings of Envoy's CORS filter."""

from typing import Final

from mesh.envoy.builder import Builder
from mesh.envoy.matchers import string_matcher
from mesh.envoy.proto import set_fields, typed_config
from mesh.envoy.resources import Json
from mesh.filters.cors import Cors

CORS_FILTER: Final = "envoy.filters.http.cors"


def cors_settings(builder: Builder, cors: Cors | None) -> Json:
    """Return a route's entry in `typed_per_filter_config`, if it needs one."""
    if cors is None:
        return {}
    if cors.expose_all:
        builder.approximate(
            "exposing all response headers by CORS", "Envoy sends `*`, which has no effect with cookies"
        )
    fields = set_fields(
        allow_origin_string_match=[string_matcher(one) for one in cors.allow_origins],
        allow_methods=",".join(cors.allow_methods),
        allow_headers=",".join(cors.allow_headers),
        expose_headers="*" if cors.expose_all else ",".join(cors.expose_headers),
        max_age=None if cors.max_age_s is None else str(cors.max_age_s),
    )
    fields |= {"allow_credentials": cors.allow_credentials, "forward_not_matching_preflights": cors.forward_unmatched}
    return {CORS_FILTER: typed_config("filters.http.cors.v3.CorsPolicy", fields)}
