#include "hora/queue/entry_table.h"

#include <gtest/gtest.h>

#include <string>
#include <vector>

namespace hora {
namespace {

TensorEntry Named(std::string name) { return {.request = {.name = std::move(name)}}; }

TEST(EntryTable, RejectsADuplicateName) {
  EntryTable table;
  TensorEntry* const first = table.Insert(Named("x"));
  TensorEntry again = Named("x");
  EXPECT_EQ(table.Insert(std::move(again)), nullptr);
  EXPECT_EQ(again.request.name, "x") << "a rejected entry is not moved from";
  EXPECT_EQ(table.Find("x"), first);
  table.Erase(first);
  EXPECT_EQ(table.Find("x"), nullptr);
  EXPECT_NE(table.Insert(std::move(again)), nullptr);
}

TEST(EntryTable, AddressesAreStableAcrossGrowth) {
  EntryTable table;
  std::vector<TensorEntry*> entries;
  for (int i = 0; i < 1000; ++i) entries.push_back(table.Insert(Named(std::to_string(i))));
  EXPECT_EQ(table.size(), 1000u);
  for (int i = 0; i < 1000; ++i) EXPECT_EQ(table.Find(std::to_string(i)), entries[i]);
  std::size_t seen = 0;
  table.ForEach([&](const TensorEntry&) { ++seen; });
  EXPECT_EQ(seen, 1000u);
  table.Clear();
  EXPECT_EQ(table.size(), 0u);
  EXPECT_EQ(table.Find("7"), nullptr);
}

TEST(EntryTable, ReusesErasedEntries) {
  EntryTable table;
  TensorEntry* const first = table.Insert(Named("a"));
  table.Erase(first);
  EXPECT_EQ(table.Insert(Named("b")), first);
}

}  // namespace
}  // namespace hora
