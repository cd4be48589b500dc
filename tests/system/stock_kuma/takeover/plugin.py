"""Downloads Gateway API's CRDs before the sandbox starts, in which nothing can be downloaded."""

import pytest

from tests.system.kubernetes.gateway_api_suite import download_oldest_crds
from tests.system.stock_kuma.programs import folder_problem


def pytest_collection_finish(session: pytest.Session) -> None:
    if not session.config.option.collectonly and not folder_problem():
        download_oldest_crds()
