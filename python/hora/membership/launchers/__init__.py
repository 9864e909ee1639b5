"""A rank's launcher, and the variables through which horarun, Ray and Spark address it."""
