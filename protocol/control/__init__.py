"""The control plane: messages between participants and coordinators."""
