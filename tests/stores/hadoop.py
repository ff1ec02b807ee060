"""The jars of Hadoop for `slow_hdfs.py`. As a program, it fetches them (79 MB) once."""

from simulations.processes import maven

VERSION = "3.5.0"
JARS = maven.CACHE / f"hadoop-{VERSION}"

if __name__ == "__main__" and not JARS.is_dir():
    maven.fetch(JARS, *(f"org.apache.hadoop:hadoop-{name}:{VERSION}" for name in ("hdfs", "client", "common")))
