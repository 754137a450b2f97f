"""Every console view passes axe's checks for WCAG 2.2 AA, in light and dark mode and on wide and narrow screens."""

import pytest

from tests.end_to_end import axe
from tests.end_to_end.browser import BROWSER, Browser
from tests.end_to_end.canned_cluster import VIEWS, CannedCluster

pytestmark = pytest.mark.skipif(BROWSER is None, reason="no chromium (on Debian: apt-get install chromium)")


def test_no_view_violates_wcag(pytestconfig: pytest.Config) -> None:
    with CannedCluster(4) as cluster, Browser() as browser:
        browser.open(cluster.url)
        browser.run(axe.script(pytestconfig.cache.mkdir("axe")) + "; 0")
        violations = {}
        for view in VIEWS:
            browser.run(f"location.hash = '#/{view}'")
            browser.until("!!document.querySelector('h1') && document.getElementById('fresh').innerText !== ''")
            for width, color_scheme in ((1440, "light"), (390, "dark")):
                browser.resize(width, 900)
                browser.set_color_scheme(color_scheme)
                violations[view, width, color_scheme] = axe.violations(browser)
            assert browser.run("document.documentElement.scrollWidth <= innerWidth"), f"{view} scrolls sideways"
        assert browser.console_errors == []
        assert {variant: problems for variant, problems in violations.items() if problems} == {}
        browser.run("document.querySelector('h1').style.color = '#333'")  # too little contrast on black
        assert any("color-contrast" in violation for violation in axe.violations(browser)), "axe would not see it"
