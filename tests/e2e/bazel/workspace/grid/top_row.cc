// Prints what the topmost row of the grid answers.
#include <cstdio>
#include "grid/cell_2_0.h"
#include "grid/cell_2_1.h"
#include "grid/cell_2_2.h"
#include "grid/cell_2_3.h"
#include "grid/cell_2_4.h"
#include "grid/cell_2_5.h"
#include "grid/cell_2_6.h"
#include "grid/cell_2_7.h"
int main() {
  unsigned (*const cells[])(unsigned) = {cell_2_0, cell_2_1, cell_2_2, cell_2_3,
                                         cell_2_4, cell_2_5, cell_2_6, cell_2_7};
  for (auto* cell : cells) std::printf("%u\n", cell(7));
}
