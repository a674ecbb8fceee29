"""Helpers that build PromQL expressions. In an expression, `#` selects the cluster."""

CLUSTER = 'job=~"$job"'

# The recording rule that has the name and role of each scrape target.
PROCESSES = "instance:holdfast_process:info"

# Excludes health checks and metrics scrapes from the router's request metrics.
CLIENT_REQUESTS = ',op!="other"'

# Selects the store's series among those that the roles of a server share.
STORE_ROLE = ',role="store"'


def named(expression, by="name", aggregate="sum"):
    """Aggregates over the selected processes. `by` may include their `name`."""
    names = f'on (job, instance) group_left (name) {PROCESSES}{{#,name=~"$name"}}'
    return f"{aggregate} by ({by}) (({expression}) * {names})"


def gauge(metric, by="name", where="", aggregate="sum"):
    return named(f"{metric}{{#{where}}}", by, aggregate)


def rate(metric, by="", where=""):
    return named(f"rate({metric}{{#{where}}}[$__rate_interval])", by)


def quantile(q, metric, by="", where=""):
    labels = ", ".join(filter(None, ["le", by]))
    return f"histogram_quantile({q}, {rate(f'{metric}_bucket', labels, where)})"


def mean(metric, by="", where=""):
    return f"{rate(f'{metric}_sum', by, where)} / {rate(f'{metric}_count', by, where)}"


def from_leader(metric, by="", where=""):
    """Returns a gauge that only the placement leader reports, for the whole cluster."""
    return f"max by ({by}) ({metric}{{#{where}}})"


def active(expression):
    """Drops zeros and NaN, so that idle series stay out of the legend."""
    return f"{expression} > 0"
