"""Files on a local disk or at any fsspec URL, such as `s3://bucket/run` or `gs://bucket/run`.

Writes are atomic, so a reader sees either the old or the new content. A local write goes to a temporary file that is
then renamed; an object store replaces the whole object. Transient errors (throttling, 5xx responses, broken
connections) are retried with growing pauses, in addition to the retries of s3fs and gcsfs. Other errors are raised at
once, as StorageError.
"""

from magicid.storage.connection import is_missing, open_fs, wrap_storage_errors
from magicid.storage.files import (
    check_creates_once,
    check_deletable,
    check_writable,
    create_bytes,
    download,
    exists,
    file_size,
    file_version,
    read_bytes,
    read_range,
    remove,
    remove_partials,
    sha256_stream,
    upload,
    write_bytes,
)
from magicid.storage.formats import (
    iter_table,
    read_arrays,
    read_json,
    read_table,
    write_arrays,
    write_json,
    write_table,
)
from magicid.storage.guard import guarding_writes
from magicid.storage.hashes import sha256_bytes, sha256_file, sha256_json
from magicid.storage.listing import file_sizes, fingerprints, list_files, list_folder, list_names, list_relative
from magicid.storage.locations import join, public_name, public_text

__all__ = [
    "check_creates_once",
    "check_deletable",
    "check_writable",
    "create_bytes",
    "download",
    "exists",
    "file_size",
    "file_sizes",
    "file_version",
    "fingerprints",
    "guarding_writes",
    "is_missing",
    "iter_table",
    "join",
    "list_files",
    "list_folder",
    "list_names",
    "list_relative",
    "open_fs",
    "public_name",
    "public_text",
    "read_arrays",
    "read_bytes",
    "read_json",
    "read_range",
    "read_table",
    "remove",
    "remove_partials",
    "sha256_bytes",
    "sha256_file",
    "sha256_json",
    "sha256_stream",
    "upload",
    "wrap_storage_errors",
    "write_arrays",
    "write_bytes",
    "write_json",
    "write_table",
]
