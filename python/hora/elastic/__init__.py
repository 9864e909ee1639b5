"""Elastic training without a framework: the retry loop, the base states and the stages."""

from hora.elastic.retry_loop import Attempts as Attempts
from hora.elastic.retry_loop import Recoverable, run
from hora.elastic.retry_loop import allows_new_root as allows_new_root
from hora.elastic.retry_loop import attempts as attempts

__all__ = ["Recoverable", "run"]
