"""The fixtures and plugins for pytest that all tests share."""
