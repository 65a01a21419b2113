import pytest

from .project import Project

collect_ignore = ["sources"]


@pytest.fixture
def project(tmp_path):
    project = Project(tmp_path)
    yield project
    project.close()
