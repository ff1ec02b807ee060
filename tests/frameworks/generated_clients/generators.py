"""Where the generators are. As a program, it fetches OpenAPI Generator with Maven, once."""

from simulations.processes import maven
from tests.support.manual.doc_pages import ROOT

PYTHON_GENERATOR = ROOT / ".venv/openapi-python-client/bin/openapi-python-client"
"""It has an environment of its own, because it would hold back the version of httpx in the lock file."""
VERSION = "7.27.0"
JAR = maven.CACHE / f"openapi-generator-{VERSION}" / f"openapi-generator-cli-{VERSION}.jar"

if __name__ == "__main__" and not JAR.exists():
    maven.fetch(JAR.parent, f"org.openapitools:openapi-generator-cli:{VERSION}")
