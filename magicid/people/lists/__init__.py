"""The parsers that `magicid.people.manifests` uses to read identity manifests.

- `tables` reads files into records. It uses `columns` for column names, `text` for encodings and `limits` for sizes.
- `workbooks` reads the cell values of spreadsheets, and `looks` reads their formatting.
- `folders` reads photo folders, and `sidecars` reads the caption files in them.
- `zipped_photos` lists the photos in a zip archive, which `archives` opens. `photo_files` reads a photo from anywhere.
- `rows` validates a record, using `photo_paths`, `dates` and `consent`.
- `consent_words` lists the words that are accepted in a consent cell.
"""
