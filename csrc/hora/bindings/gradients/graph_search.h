// Searches an autograd graph, so that Python need not visit each of its nodes.
#pragma once

#include <pybind11/pybind11.h>

#include <cstddef>
#include <cstdint>
#include <limits>
#include <unordered_map>
#include <vector>

namespace hora::bindings {

// Gives each node a mask: its own bits, and those of all nodes behind it. It visits no node twice,
// and keeps the visited nodes alive. All methods require the GIL, and throw Python's errors.
class GraphSearch {
 public:
  // A leaf of the class `parameter` has the bits `parameter_bits`. Other leaves have none.
  GraphSearch(pybind11::type parameter, pybind11::int_ parameter_bits);

  // Returns the mask of `root`. For each node of a Python autograd function, `on_function` returns
  // the node's own bits, and whether the search continues behind it.
  pybind11::object MaskOf(pybind11::object root, const pybind11::function& on_function);

  // The visited leaves that have elements, in the order of their first visit.
  const pybind11::list& leaves() const { return leaves_; }
  bool has_plain_leaf() const { return has_plain_leaf_; }  // one of them is no parameter
  // The lowest sequence number of the visited nodes of PyTorch's own operators.
  std::uint64_t first_number() const { return first_number_; }
  pybind11::list Nodes() const;

 private:
  struct Node {
    pybind11::object node;
    pybind11::object mask;
    pybind11::object edges;  // a tuple of (node or None, output number); null once complete
    Py_ssize_t next_edge = 0;
  };

  // Appends the node with its own bits, and returns its index.
  std::size_t Visit(pybind11::object node, const pybind11::function& on_function);
  pybind11::object BitsOfLeaf(pybind11::handle node);

  const pybind11::type parameter_;
  const pybind11::int_ parameter_bits_;
  const pybind11::int_ no_bits_{0};
  std::vector<Node> nodes_;
  std::unordered_map<PyObject*, std::size_t> indices_;
  pybind11::list leaves_;
  bool has_plain_leaf_ = false;
  std::uint64_t first_number_ = std::numeric_limits<std::uint64_t>::max();
};

}  // namespace hora::bindings
