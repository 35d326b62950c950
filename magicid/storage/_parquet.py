"""The errors with which Arrow reports a damaged Parquet file."""

import pyarrow as pa

# Arrow raises a plain OSError for a damaged footer or page, and UnicodeDecodeError for a damaged column name or string.
# Catch these only while parsing bytes that are already in memory, where an OSError cannot mean a storage outage.
PARQUET_DAMAGE_ERRORS = (pa.ArrowException, OSError, UnicodeDecodeError)
