"""Fills a disk, and counts the turns that a cluster still runs."""


def fill(disk):
    """Take what room there is; the ballast."""
    ballast = disk / "ballast"
    with ballast.open("wb", buffering=0) as file:
        try:
            while True:
                file.write(bytes(4096))
        except OSError:
            return ballast


async def turns(cluster):
    return sum([(await cluster.statistics(name))["turns"] for name in cluster.specs])
