"""How ranks reach each other, exchange small values and agree."""
