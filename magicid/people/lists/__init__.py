"""The parsers behind `magicid.people.manifests`.

`tables` reads files into records. It uses `columns` for column names, `text` for encodings, `limits` for size limits
and `workbooks` for spreadsheets, whose formatting `looks` reads. `folders` reads photo folders, and `sidecars` reads
their caption files. `rows` validates a record, using `photo_paths`, `dates` and `consent`, whose vocabulary is in
`consent_words`.
"""
