"""Parameter servers beside the ranks of a job: ``horarun --servers M``."""
