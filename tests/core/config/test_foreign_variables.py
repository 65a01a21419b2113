"""Variables that begin with ``STREAMFW_`` and are no settings, and the names that are suggested for misspelt ones."""

import re

import pytest

from streamfw.config.reading import read
from streamfw.config.settings import Settings

OF_IMAGES = (
    "VERSION VERSION_MAJOR RELEASE REVISION COMMIT SHA256 TAG IMAGE IMAGE_TAG GIT_SHA BUILD_DATE DOWNLOAD_URL EXTRAS "
    "HOME USER UID GID ENV ENV_PYTHON_VERSION APP SOURCE TARGET TARGET__PASSWORD"
)


@pytest.mark.parametrize("name", OF_IMAGES.split())
def test_what_an_image_sets_changes_nothing(name):
    assert read("/dev/null", {f"STREAMFW_{name}": "1.2"}) == read("/dev/null", {})


@pytest.mark.parametrize("name", [name for name in Settings.__struct_fields__ if not name.startswith("_")])
def test_no_setting_is_taken_for_a_variable_of_an_image(name):
    assert read("/dev/null", {f"STREAMFW_{name.upper()}": "x"}) != read("/dev/null", {})


@pytest.mark.parametrize("name", ["WORKERS", "DRAIN_TIMOUT", "DATABASE_URL", "CONFIG_FILE", "APP_NAME", "USERS"])
def test_what_is_meant_as_a_setting_is_refused(name):
    _, (error,) = read("/dev/null", {f"STREAMFW_{name}": "1"})
    assert f"(set by STREAMFW_{name})" in str(error)


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        ("BROKERS__DEFAULT_URL", "BROKERS__DEFAULT__URL"),
        ("BROKERS_DEFAULT_URL", "BROKERS__DEFAULT__URL"),
        ("BROKERS_DEFAULT__URL", "BROKERS__DEFAULT__URL"),
        ("BROKER__DEFAULT__URL", "BROKERS__DEFAULT__URL"),
        ("BROKERS__DB_URL", "BROKERS__DB__URL"),
        ("BROKERS_URL", "BROKERS__DEFAULT__URL"),
        ("BROKERS__URL", "BROKERS__DEFAULT__URL"),
        ("BROKERS__DEFAULT_POOL_SIZE", "BROKERS__DEFAULT__POOL_SIZE"),
        ("BROKERS__POOL_SIZE", "BROKERS__DEFAULT__POOL_SIZE"),
    ],
)
def test_the_variable_that_an_error_suggests_exists(name, meant):
    value = "sqlite:///shop.db" if meant.endswith("URL") else "5"
    _, (error,) = read("/dev/null", {f"STREAMFW_{name}": value})
    assert re.findall(r"name the variable STREAMFW_(\w+)", str(error)) == [meant]
