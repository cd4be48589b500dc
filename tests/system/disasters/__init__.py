"""Runs each disaster procedure of the manual by its own commands, while calls go on.

host           A machine in namespaces, on which the manual's commands run unchanged
site           A global and two zones, and an operator who follows the manual
calls          Allowed calls, denied calls and a limited user, all in the background
procedures     Each disaster, and what must hold afterwards
stolen_keys    Tries each key of a stolen backup
"""
