"""The zygote, which imports a program's modules once and forks its ranks: server.py runs it, client.py drives it."""
