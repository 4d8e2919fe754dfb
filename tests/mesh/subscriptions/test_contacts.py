"""A server's record of its last contact with each agent."""

from mesh.subscriptions.contacts import Contacts


def test_an_age_grows_after_the_stream_ends_and_falls_with_a_new_one():
    contacts = Contacts()
    contacts.update({"c1": 4.0}, now=100.0)
    contacts.update({"c1": None}, now=160.0)
    assert contacts.ages_s(160.0) == {"c1": 64.0}
    contacts.update({"c1": 1.0}, now=170.0)
    contacts.update({"c1": 500.0}, now=180.0)  # a stream to a server that is cut off
    assert contacts.ages_s(180.0) == {"c1": 11.0}


def test_an_agent_without_a_stream_counts_from_when_it_is_first_listed():
    contacts = Contacts()
    contacts.update({"c1": None, "gone": 0.0}, now=100.0)
    contacts.update({"c1": None, "c2": None}, now=130.0)
    assert contacts.ages_s(130.0) == {"c1": 30.0, "c2": 0.0}
