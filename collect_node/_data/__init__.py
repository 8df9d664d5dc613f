"""The data model of the whole program: types, values and their order. It is private, and imports no other folder.

types         the type system
values        converts a value to the form of its type
arrow         converts records to columns of Arrow and back; `arrow_values` has the single values
exact_json    encodes and decodes JSON without losing a digit
formulas      escapes the texts that a spreadsheet would run
nesting       limits the depth of values
ordering      orders the values of a cursor
spelling      writes a computed cursor as the source would
times         parses and formats dates and times; `text_times` recognises them in text
"""
