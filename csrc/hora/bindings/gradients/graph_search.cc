#include "hora/bindings/gradients/graph_search.h"

#include <algorithm>
#include <utility>

#include "hora/bindings/gradients/gradient_access.h"
#include "hora/bindings/python/exceptions.h"

namespace hora::bindings {

namespace py = pybind11;

GraphSearch::GraphSearch(py::type parameter, py::int_ parameter_bits)
    : parameter_(std::move(parameter)), parameter_bits_(std::move(parameter_bits)) {}

py::object GraphSearch::MaskOf(py::object root, const py::function& on_function) {
  if (const auto found = indices_.find(root.ptr()); found != indices_.end()) {
    return nodes_[found->second].mask;
  }
  const auto add_bits = [this](std::size_t from, std::size_t to) {
    const py::object& bits = nodes_[from].mask;
    py::object& mask = nodes_[to].mask;
    if (!bits.is(mask) && !bits.is(no_bits_)) mask = mask.is(no_bits_) ? bits : mask | bits;
  };
  const std::size_t first = Visit(std::move(root), on_function);
  std::vector<std::size_t> path{first};
  while (!path.empty()) {
    const std::size_t index = path.back();
    Node& node = nodes_[index];
    if (!node.edges || node.next_edge == PyTuple_GET_SIZE(node.edges.ptr())) {
      node.edges = py::object();
      path.pop_back();
      if (!path.empty()) add_bits(index, path.back());
      continue;
    }
    PyObject* next = PyTuple_GetItem(PyTuple_GET_ITEM(node.edges.ptr(), node.next_edge++), 0);
    if (next == nullptr) throw py::error_already_set();
    if (next == Py_None) continue;
    if (const auto found = indices_.find(next); found != indices_.end()) {
      add_bits(found->second, index);  // it is complete, because the graph has no cycle
    } else {
      path.push_back(Visit(py::reinterpret_borrow<py::object>(next), on_function));
    }
  }
  return nodes_[first].mask;
}

py::list GraphSearch::Nodes() const {
  py::list nodes;
  for (const Node& each : nodes_) nodes.append(each.node);
  return nodes;
}

std::size_t GraphSearch::Visit(py::object node, const py::function& on_function) {
  static PyObject* const kEdges = PyUnicode_InternFromString("next_functions");
  static PyObject* const kNumber = PyUnicode_InternFromString("_sequence_nr");
  py::object edges = py::tuple(StealOrRaise(PyObject_GetAttr(node.ptr(), kEdges)));
  py::object bits = no_bits_;
  if (PyTuple_GET_SIZE(edges.ptr()) == 0) {
    bits = BitsOfLeaf(node);
  } else if (PyType_HasFeature(Py_TYPE(node.ptr()), Py_TPFLAGS_HEAPTYPE)) {
    const py::tuple answer = on_function(node);
    bits = answer[0];
    if (!answer[1].cast<bool>()) edges = py::object();
  } else {
    const py::object number = StealOrRaise(PyObject_CallMethodNoArgs(node.ptr(), kNumber));
    first_number_ = std::min(first_number_, number.cast<std::uint64_t>());
  }
  indices_.emplace(node.ptr(), nodes_.size());
  nodes_.push_back({std::move(node), std::move(bits), std::move(edges)});
  return nodes_.size() - 1;
}

py::object GraphSearch::BitsOfLeaf(py::handle node) {
  static PyObject* const kVariable = PyUnicode_InternFromString("variable");
  const py::object leaf = py::getattr(node, kVariable, py::none());
  if (leaf.is_none() || ElementCountOf(leaf) == 0) return no_bits_;
  leaves_.append(leaf);
  if (py::isinstance(leaf, parameter_)) return parameter_bits_;
  has_plain_leaf_ = true;
  return no_bits_;
}

}  // namespace hora::bindings
