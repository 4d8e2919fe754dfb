"""Compression as Envoy's compressor filters, one for each encoding."""

from typing import Final

from mesh.envoy.proto import extension
from mesh.envoy.resources import Json
from mesh.filters.compression import BODY_BYTES_MIN, CONTENT_TYPES
from mesh.proxy_settings import Encoding
from mesh.proxyconfig.listener import ListenerConfig

_LIBRARIES: Final[dict[Encoding, Json]] = {
    "gzip": extension("gzip", "compression.gzip.compressor.v3.Gzip", {"compression_level": "BEST_SPEED"}),
    "zstd": extension("zstd", "compression.zstd.compressor.v3.Zstd", {"compression_level": 1}),
}
_RESPONSES: Final[Json] = {
    "common_config": {"min_content_length": BODY_BYTES_MIN, "content_type": list(CONTENT_TYPES)},
    "uncompressible_response_codes": [206],
}


def compression_filters(config: ListenerConfig) -> list[Json]:
    """Return the filters of a listener."""
    encodings = () if config.http.edge is None else config.http.edge.policy.compression
    return [
        extension(
            f"mesh.compression.{one}",
            "filters.http.compressor.v3.Compressor",
            {
                "compressor_library": _LIBRARIES[one],
                "response_direction_config": _RESPONSES,
                "choose_first": one == encodings[0],
            },
        )
        for one in encodings
    ]
