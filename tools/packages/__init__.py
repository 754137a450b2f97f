"""Build the packages of Fofoca. packaging/README.md describes the build."""
