"""The file plugins. Each parses or encodes one format, and leaves the rest to `reading` and `writing`.

avro            the source for Avro
csv             the source for CSV
csv_sink        the sink for CSV
csv_dialect     the options of the source, and the detection of the delimiter and the header
csv_layout      suggests options for a CSV file with a title, a footer, or rows that do not fit
csv_reader      parses the records of a CSV file
csv_types       decides which inferred layouts of numbers and dates a run applies
csv_columns     parses blocks of CSV with Arrow
excel           the source for workbooks, which excel_process parses in a process of its own
json_types      the types of JSON and JSON Lines files
json            the source for JSON documents
jsonl           the source and the sink for JSON Lines
jsonl_columns   parses blocks of JSON Lines into Arrow tables
special_numbers NaN and the infinities in JSON and JSON Lines files
text            the source for lines of text, such as logs
line_source     the base class of the sources that have one record in each line
sequence        the base classes of the sources for Avro, Excel and XML
xml             the source for XML documents
xml_rows        finds the element that makes a row, and its rivals
parquet_source  the source for Parquet
parquet_sink    the sink for Parquet, with its column types in parquet_columns and its writer in parquet_tables
parquet_schema_files  shows widened types to the readers of a folder
parquet_texts   stores the types that Spark refuses as text, and restores them
"""
