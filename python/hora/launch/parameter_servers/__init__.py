"""The parameter servers that ``horarun --servers N`` runs alongside the ranks."""
