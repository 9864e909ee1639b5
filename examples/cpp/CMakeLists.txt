# A separate project that uses an installed hora. After installing hora with pip:
#
#   prefixes=$(python -c 'import hora, torch; print(hora.cmake_prefix_path, torch.utils.cmake_prefix_path, sep=";")')
#   cmake -S . -B build -DCMAKE_PREFIX_PATH="$prefixes"
#   cmake --build build
#   horarun -np 2 build/allreduce
#   horarun -np 2 build/train
cmake_minimum_required(VERSION 3.18)
project(hora_examples LANGUAGES CXX)

find_package(hora REQUIRED)

add_executable(allreduce allreduce.cc)
target_link_libraries(allreduce PRIVATE hora::hora)

find_package(Torch QUIET)
if(Torch_FOUND)
  add_executable(train train.cc)
  target_link_libraries(train PRIVATE hora::hora torch)
else()
  message(STATUS "train is not built: LibTorch is not in CMAKE_PREFIX_PATH")
endif()
