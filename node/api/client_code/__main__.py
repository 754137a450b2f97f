"""Rewrite the generated files of the Python clients."""

from node.api.client_code.files import generated_files

if __name__ == "__main__":
    for path, text in generated_files().items():
        path.write_text(text)
