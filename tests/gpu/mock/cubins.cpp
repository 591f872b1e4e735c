#include "cubins.h"

#include <elf.h>

#include <algorithm>
#include <cstdlib>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <sstream>

namespace mock_gpu {
namespace {

namespace fs = std::filesystem;

std::string read(const fs::path& path) {
  std::ostringstream text;
  text << std::ifstream(path, std::ios::binary).rdbuf();
  return text.str();
}

// A cubin is an ELF file, which ends with one of its two tables.
size_t size_of(const char* image) {
  Elf64_Ehdr header;
  std::memcpy(&header, image, sizeof header);
  return std::max(header.e_shoff + header.e_shnum * header.e_shentsize, header.e_phoff + header.e_phnum * header.e_phentsize);
}

}  // namespace

std::string ptx_of(const char* image) {
  if (std::strncmp(image, ELFMAG, SELFMAG) != 0) return std::strstr(image, ".target") != nullptr ? image : "";
  const std::string_view cubin(image, size_of(image));
  const char* cache = std::getenv("RELAXC_CACHE");
  std::error_code ignored;  // other processes add and remove folders meanwhile
  for (const fs::path entry : fs::directory_iterator(fs::path(cache ? cache : "") / "cubins", ignored)) {
    if (fs::file_size(entry / "kernels.cubin", ignored) != cubin.size() || read(entry / "kernels.cubin") != cubin) continue;
    if (std::string text = read(entry / "kernels.ptx"); !text.empty()) return text;
  }
  return "";
}

}  // namespace mock_gpu
