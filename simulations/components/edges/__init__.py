"""Short acts after a cluster's run, for product code whose faults the cluster would hide or seldom meet."""
