"""Turns bytes into text, and text into the rows of CSV.

    decoding    decodes responses, pages, feeds and XML as a browser does
    delimiters  detects the delimiter of CSV, and splits the rows at it
    guessing    guesses the encoding of a text that names none, or a wrong one
    report      tells the user of guesses and of bytes that could not be decoded

May import only `collect_node`.
"""
