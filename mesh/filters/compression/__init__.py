"""Compression of a gateway's responses."""

from typing import Final

BODY_BYTES_MIN: Final = 256  # a smaller body would hardly shrink
# Event streams and gRPC are missing on purpose, like the formats that are already compressed.
CONTENT_TYPES: Final = (
    "application/atom+xml", "application/geo+json", "application/graphql-response+json", "application/hal+json",
    "application/javascript", "application/json", "application/ld+json", "application/manifest+json",
    "application/problem+json", "application/rss+xml", "application/vnd.api+json", "application/wasm",
    "application/x-javascript", "application/xhtml+xml", "application/xml", "application/yaml", "font/otf", "font/ttf",
    "image/svg+xml", "image/x-icon", "text/calendar", "text/css", "text/csv", "text/html", "text/javascript",
    "text/markdown", "text/plain", "text/xml",
)  # fmt: skip
