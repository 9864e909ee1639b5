"""The changes to PyTorch 2.11 to 2.15. The rules of ``hora.torch_patches`` apply to them."""
