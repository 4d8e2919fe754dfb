"""A leader is certain that a name has no certificate only while its record is complete."""

from mesh.ca import signed_names
from mesh.ca.signed_names import SignedNames


def test_an_earlier_host_may_hold_any_name_until_earlier_certificates_have_expired():
    record = SignedNames(now=0)
    record.add("Host", ["web"], now=1)
    assert record.may_hold("host", "db", life_s=100, now=100)
    assert not record.may_hold("host", "db", life_s=100, now=101)
    assert record.may_hold("host", "web", life_s=100, now=101)


def test_a_full_record_is_certain_of_nothing(monkeypatch):
    monkeypatch.setattr(signed_names, "RECORDS_MAX", 2)
    record = SignedNames(now=0)
    record.add_host("host", now=0)
    record.add("host", ["web", "db"], now=500)
    assert all(record.may_hold("host", name, life_s=100, now=501) for name in ("web", "db", "other"))
