"""Adapters that make unmodified Trainer and Lightning scripts fault tolerant.

protector.py has what both share. trainer.py and lightning.py map each framework's loop onto it, and the modules of the
same names in patches/ have the private names that this needs. train/hooks.py installs an adapter when the script
imports its framework.
"""
