"""`python -m geartrain` is the command line."""

from geartrain.cli.main import main

if __name__ == "__main__":
    main()
