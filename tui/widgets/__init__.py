"""The parts from which the screens are drawn. They know nothing of a mesh. Pure.

    layout  lines, frames and bars
    table   tables that drop columns to fit
    theme   the colours and characters for each kind of terminal

A panel names its styles, such as "warn", and uses any character. `theme` then adapts both to the terminal.
"""
