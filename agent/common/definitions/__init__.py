"""Parsing of service and check definitions from API bodies and configuration files.

Input of the wrong shape raises MalformedJson, and invalid values raise InvalidRequest. Both messages become the body of
an HTTP 400 response. Consul fields that Mesh does not support are rejected by name, not ignored.
"""

from agent.common.definitions.check import CHECK_FIELDS, check_definition, check_row
from agent.common.definitions.proxy import proxy_definition
from agent.common.definitions.registration import (
    check_definitions,
    configured_checks,
    configured_entries,
    configured_services,
    service_definition,
)
from agent.common.definitions.service import SERVICE_FIELDS, ServiceDefinition, is_unspecified, service_problems
from agent.common.definitions.sidecar import SIDECAR_SUFFIX, with_sidecar_port

__all__ = [
    "CHECK_FIELDS",
    "SERVICE_FIELDS",
    "SIDECAR_SUFFIX",
    "ServiceDefinition",
    "check_definition",
    "check_definitions",
    "check_row",
    "configured_checks",
    "configured_entries",
    "configured_services",
    "is_unspecified",
    "proxy_definition",
    "service_definition",
    "service_problems",
    "with_sidecar_port",
]
