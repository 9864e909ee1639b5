"""Recovery of scripts that call elastic functions several times. Each call is a *stage*."""
