"""The active cluster version as one node sees it."""

import pytest

import fofoca
from node.base.version import RELEASE
from scheduler.model import settings
from scheduler.model.cluster_version import CURRENT, PREVIOUS, ActiveVersion, VersionTooLow, release_name


def test_newer_feature_is_refused_until_the_version_rises():
    version = ActiveVersion(PREVIOUS)
    version.require(PREVIOUS, "--cpus")
    with pytest.raises(VersionTooLow, match=rf"--tz.*version {CURRENT}.*is {PREVIOUS}.*`fofoca cluster`"):
        version.require(CURRENT, "--tz")

    version.rise_to(CURRENT)

    assert version.allows(CURRENT)


def test_outdated_number_does_not_lower_the_version():
    version = ActiveVersion(CURRENT)
    version.rise_to(PREVIOUS)
    assert version.number == CURRENT


def test_packages_are_named_after_the_cluster_version():
    assert RELEASE.startswith(f"{release_name(CURRENT)}.")
    assert fofoca.__version__ == RELEASE


def test_new_field_of_a_setting_is_gated_only_if_it_is_used(monkeypatch):
    monkeypatch.setitem(settings.FIELD_VERSIONS, (settings.Account, "shares"), 6)
    assert settings.gated_fields(settings.Account()) == {}
    assert settings.gated_fields(settings.Account(shares=7)) == {"shares": 6}
