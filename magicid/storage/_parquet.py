"""The errors with which Arrow reports a damaged Parquet file."""

import pyarrow as pa

# Arrow raises a plain OSError for a damaged footer or page, and UnicodeDecodeError for a damaged name or text. Catch
# these only around bytes that are already in memory, where an OSError cannot be an outage of the storage.
PARQUET_DAMAGE_ERRORS = (pa.ArrowException, OSError, UnicodeDecodeError)
