"""Launcher policy for elastic jobs: generations, restarts and host discovery."""
