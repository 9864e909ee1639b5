# `pre-commit install` runs these hooks on the changed files before each commit; `make check lint`
# runs the same tools, except shellcheck, on the whole tree. They come from the virtual environment
# (make setup), in the versions that pyproject.toml specifies. shellcheck comes from the system.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: ruff check --fix
        language: system
        types_or: [python, pyi]
      - id: ruff-format
        name: ruff format
        entry: ruff format
        language: system
        types_or: [python, pyi]
      - id: clang-format
        name: clang-format
        entry: clang-format -i
        language: system
        types: [c++]
        exclude: third_party/
      - id: codespell
        name: codespell
        entry: codespell
        language: system
        types: [text]
        exclude: LICENSE
      - id: shellcheck
        name: shellcheck
        entry: shellcheck
        language: system
        types: [shell]
      - id: check-layers
        name: check layers
        entry: python tools/check_layers.py
        language: system
        files: ^(csrc/|include/|python/|tools/|\.importlinter$)
        require_serial: true
      - id: check-tidy
        name: check sizes, names and conventions
        entry: python tools/check_tidy.py
        language: system
        require_serial: true
