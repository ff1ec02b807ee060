"""Workspaces: folders whose content is part of an agent's state. Imported only by programs that declare one."""
