"""The settings of a sidecar whose labels have two authors. See `mesh.model.authors`."""

from mesh.effective.config import EffectiveConfig
from mesh.effective.workload import WorkloadConfig
from mesh.model.authors import operator_meta
from mesh.model.catalog import Service
from mesh.resources.names import Labels, labels_of


def operator_labels(sidecar: Service) -> Labels | None:
    """Return the labels that a unit has without its application's registration, or None for any other sidecar."""
    meta = operator_meta(sidecar)
    if meta is None or sidecar.proxy is None or not sidecar.proxy.is_host_workload:
        return None
    return labels_of(sidecar.proxy.destination_service_name, meta)


def within_operators_egress(workload: WorkloadConfig, config: EffectiveConfig, sidecar: Service) -> WorkloadConfig:
    """Limit the settings that all labels of a sidecar select to the egress that the operator's labels allow."""
    labels = operator_labels(sidecar)
    if labels is None or sidecar.proxy is None:
        return workload
    return workload.limited_by(config.workload(sidecar.proxy.destination_service_name, labels))
