"""``Participant(folder=)``: the settings that a folder stands for, and a program that runs alone in one."""
