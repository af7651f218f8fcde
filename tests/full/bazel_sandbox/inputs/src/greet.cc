#include <algorithm>
#include <iostream>
#include <stdexcept>
#include <string>
#include <vector>

int main(int argc, char** argv) {
  std::vector<std::string> names(argv + 1, argv + argc);
  std::sort(names.begin(), names.end());
  try {
    std::cout << "hello " << names.at(0) << std::endl;
    std::cout << names.at(100) << std::endl;
  } catch (const std::out_of_range& error) {
    std::cerr << "caught: " << error.what() << std::endl;
    return 3;
  }
}
