"""
The Python reference, which `make_reference.py` writes.

    contents     which names stand on which page, and in which order
    sections     a section for each name and member; an asyncio twin gets only its differences
    signatures   signatures with types
    docstrings   docstrings as Markdown
    pages        the sections as pages, with names as links
"""
