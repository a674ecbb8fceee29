"""Helpers that build PromQL expressions."""

# In an expression, `@` expands to the selected instances and `#` to the whole cluster.
SELECTED_INSTANCES = 'job=~"$job",instance=~"$instance"'
CLUSTER = 'job=~"$job"'

# Excludes health checks and metrics scrapes from the router's request metrics.
CLIENT_REQUESTS = ',op!="other"'

# Keeps the series of the store that leads the sequencer. The other stores report zeros.
ON_SEQUENCER_LEADER = " and on (job, instance) holdfast_sequencer_revision{#} > 0"


def rate(metric, by="", where=""):
    grouped = f" by ({by}) " if by else ""
    return f"sum{grouped}(rate({metric}{{@{where}}}[$__rate_interval]))"


def quantile(q, metric, by="", where=""):
    labels = ", ".join(filter(None, ["le", by]))
    buckets = f"rate({metric}_bucket{{@{where}}}[$__rate_interval])"
    return f"histogram_quantile({q}, sum by ({labels}) ({buckets}))"


def mean(metric, by=""):
    grouped = f" by ({by})" if by else ""
    rate_of = lambda suffix: f"sum{grouped} (rate({metric}_{suffix}{{@}}[$__rate_interval]))"
    return f"{rate_of('sum')} / {rate_of('count')}"


def expand_selectors(text):
    return text.replace("@", SELECTED_INSTANCES).replace("#", CLUSTER)
