"""What a process needs of its operating system: durable files, disk space, clocks, descriptors and failpoints."""
