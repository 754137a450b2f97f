"""The decision to continue, confirm or refuse a risky operation."""

import pytest

from scheduler.model.risk import ConfirmationRequired, Consent, Risk, RiskCode, RiskRefused, require_consent

SHARED = Risk(RiskCode.SHARED_VOLUME, "Two instances write to data.", "Use one.", "--shared-volumes")
MISSING = Risk(RiskCode.MISSING_SUBDIRECTORY, "The directory is missing.")


@pytest.mark.parametrize(
    ("header", "error", "remaining"),
    [
        ("", RiskRefused, (SHARED, MISSING)),
        ("shared-volume", RiskRefused, (MISSING,)),
        ("ask", ConfirmationRequired, (SHARED, MISSING)),
        ("ask, missing-subdirectory", ConfirmationRequired, (SHARED,)),
    ],
)
def test_each_risk_needs_its_own_consent(header, error, remaining):
    with pytest.raises(error) as raised:
        require_consent([SHARED, MISSING], Consent.parse(header))
    assert raised.value.risks == remaining


def test_accepted_risks_let_the_operation_continue():
    require_consent([SHARED, MISSING], Consent.parse("shared-volume,missing-subdirectory"))


def test_refusal_names_all_options_once():
    assert str(RiskRefused([SHARED, MISSING, SHARED])) == (
        "Two instances write to data. Use one. The directory is missing. "
        "To continue anyway, add --shared-volumes --accept-risk missing-subdirectory."
    )
