"""Turns bytes into text.

    decoding  decodes responses, pages, feeds and XML as a browser does
    guessing  guesses the encoding of a text that names none, or a wrong one
    report    tells the user of guesses and of bytes that could not be decoded

May import only `collect_node`.
"""
