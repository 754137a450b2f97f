"""Rewrite all generated files. Tests check that they are current."""

from tools.generate import command_reference, config_reference, http_reference, python_options
from tools.generate.client_code.files import generated_files

for path, text in generated_files().items():
    path.write_text(text)
python_options.MODULE.write_text(python_options.source())
command_reference.PAGE.write_text(command_reference.markdown())
(http_reference.DOCS / "reference/configuration.md").write_text(config_reference.document())
http_reference.PAGE.write_text(http_reference.with_fields(http_reference.rewritten(http_reference.PAGE.read_text())))
http_reference.JOB_PAGE.write_text(http_reference.with_fields(http_reference.JOB_PAGE.read_text()))
