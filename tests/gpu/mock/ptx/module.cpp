#include "ptx/module.h"

#include <algorithm>
#include <cstring>
#include <set>

namespace ptx {
namespace {

using Token = std::string_view;
constexpr uint64_t dynamic_shared_bytes = 100 << 10;

std::vector<Token> tokenize(const char* text) {
  static constexpr char punctuation[] = "{}()[],;:@!+=<>|", ends[] = "{}()[],;:@!+=<>| \t\r\n";
  std::vector<Token> tokens;
  while (*(text += std::strspn(text, " \t\r\n"))) {
    const bool is_comment = text[0] == '/' && text[1] == '/';
    const size_t length = is_comment ? std::strcspn(text, "\n") : std::strchr(punctuation, *text) ? 1 : std::strcspn(text, ends);
    if (!is_comment) tokens.emplace_back(text, length);
    text += length;
  }
  return tokens;
}

uint64_t number_of(Token token) {
  const bool is_float = token.size() > 9 && token[0] == '0' && std::strchr("fFdD", token[1]);  // its bits, in hexadecimal
  return is_float ? std::strtoull(token.data() + 2, nullptr, 16) : std::strtoull(token.data(), nullptr, 0);
}

Type type_of(Token name) {
  if (name == "pred") return {'p', 1};
  if (name.starts_with("f16") || name.starts_with("bf16")) return {name[0] == 'f' ? 'h' : 'g', name.ends_with("x2") ? 32 : 16};
  const bool is_type = name.size() > 1 && std::strchr("busf", name[0]) && name.find_first_not_of("0123456789", 1) == Token::npos;
  return is_type ? Type{name[0], std::atoi(name.data() + 1)} : Type{};
}

// Decodes a name such as ld.global.v4.f32.
void decode_name(Token name, Instruction& instruction) {
#define OPCODE(name) {#name, Opcode::name##_},
#define MODIFIER(name) {#name, Modifier::name##_},
  static const std::map<Token, Opcode> opcodes{PTX_OPCODES(OPCODE)};
  static const std::map<Token, Modifier> modifiers{PTX_MODIFIERS(MODIFIER)};
  static const std::set<Token> without_effect{"rn", "sync", "uni", "v2", "v4", "nc", "ftz", "wrap", "gl", "gpu", "sc", "cg",
                                              "sys", "cta", "aligned", "acq_rel", "release", "mmio"};
  instruction.text = name;
  for (size_t start = 0, end; start < name.size(); start = end + 1) {
    end = std::min(name.find('.', start), name.size());
    const Token part = name.substr(start, end - start);
    if (start == 0 && opcodes.contains(part))
      instruction.opcode = opcodes.at(part);
    else if (const Type type = type_of(part); start > 0 && type.kind && !(std::strchr("hg", type.kind) && instruction.opcode == Opcode::cvt_))
      (instruction.type.kind ? instruction.source_type : instruction.type) = type;
    else if (start > 0 && modifiers.contains(part))
      instruction.modifiers |= uint64_t{1} << int(modifiers.at(part));
    else if (start == 0 || !without_effect.contains(part))
      throw Error("the mock GPU does not know the instruction " + instruction.text);
  }
}

}  // namespace

class Decoder {
 public:
  Decoder(Module& module, Kernel& kernel) : module_(module), tokens_(module.tokens_), kernel_(kernel) {}

  void decode() {
    kernel_.parameters = declare(kernel_.name).parameters;
    decode_declared();
  }

  // Returns a call of a function without parameters.
  Instruction call_of(uint64_t address) {
    const Function& callee = declare(tokens_.at(address));
    decode_declared();
    return {.opcode = Opcode::call_, .target = callee.start, .return_address = callee.return_address};
  }

 private:
  void decode_declared() {
    for (; decoded_ < order_.size(); ++decoded_) decode_body(*order_[decoded_], decoded_ == 0);  // a call adds to order_
    for (auto [position, callee] : calls_) kernel_.code[position].target = callee->start;
  }

  struct Function {
    size_t body;     // position of the token after the signature
    uint32_t start;  // position of the first instruction
    Operand return_address;
    std::vector<Variable> parameters, results;
    std::map<Token, Variable> locals;
    std::map<Token, uint32_t> registers;
  };

  // Reads a declaration such as `.align 8 .b8 name[16]`, and gives the variable a place after `used` bytes.
  std::pair<Token, Variable> read_variable(size_t& at, uint64_t& used) const {
    uint64_t alignment = 1, bytes = 0;
    for (; tokens_[at][0] == '.'; ++at) {
      if (tokens_[at] == ".align") alignment = number_of(tokens_[++at]);
      else if (const Type type = type_of(tokens_[at].substr(1)); type.kind) bytes = type.bits / 8;
    }
    alignment = std::max(alignment, bytes);
    const Token name = tokens_[at++];
    if (tokens_[at] == "[" && tokens_[at + 1] == "]") bytes = dynamic_shared_bytes, at += 2;
    if (tokens_[at] == "[") bytes *= number_of(tokens_[at + 1]), at += 3;
    const Variable variable{(used + alignment - 1) / alignment * alignment, bytes};
    used = variable.offset + bytes;
    return {name, variable};
  }

  Variable read_local(size_t& at, Function& function) {
    const auto [name, variable] = read_variable(at, kernel_.local_bytes);
    return function.locals[name] = variable;
  }

  std::vector<Variable> read_parameters(size_t& at, Function& function) {
    std::vector<Variable> parameters;
    if (tokens_[at] == "(")
      while (tokens_[at++] != ")")
        if (tokens_[at] == ".param") parameters.push_back(read_local(at, function));
    return parameters;
  }

  Function& declare(Token name) {
    if (!module_.has_function(name)) throw Error("the module has no function " + std::string(name));
    const auto [entry, is_new] = functions_.try_emplace(name);
    Function& function = entry->second;
    if (!is_new) return function;
    size_t at = module_.functions_.at(name);
    function.results = read_parameters(at, function);
    function.parameters = read_parameters(++at, function);
    function.body = at;
    if (!order_.empty()) function.return_address = {false, kernel_.registers++};
    order_.push_back(&function);
    return function;
  }

  void decode_body(Function& function, bool is_kernel) {
    size_t at = function.body;
    for (; tokens_[at] != "{"; ++at)
      if (is_kernel && tokens_[at] == ".maxntid") kernel_.max_threads = number_of(tokens_[at + 1]);
    function.start = kernel_.code.size();
    std::map<Token, uint32_t> labels;
    branches_.clear();
    int depth = 0;
    do {
      const Token token = tokens_[at];
      if (token == "{" || token == "}") depth += token == "{" ? 1 : -1;
      else if (tokens_[at + 1] == ":") labels[tokens_[at++]] = kernel_.code.size();
      else if (token == ".param" || token == ".local") read_local(at, function);
      else if (token[0] == '.') at = std::find(&tokens_[at], &tokens_.back(), ";") - tokens_.data();
      else kernel_.code.push_back(read_instruction_or_trap(at, function));
      ++at;
    } while (depth > 0);
    for (auto [position, label] : branches_) kernel_.code[position].target = labels.at(label);
  }

  Instruction read_instruction_or_trap(size_t& at, Function& function) try {
    return read_instruction(at, function);
  } catch (const Error& error) {
    if (!module_.library_) throw;
    while (tokens_[at] != ";") ++at;
    return {.opcode = Opcode::trap_, .text = error.what()};
  }

  Instruction read_instruction(size_t& at, Function& function) {
    Instruction instruction;
    if (tokens_[at] == "@") {
      instruction.is_guarded = true;
      instruction.is_guard_negated = tokens_[++at] == "!";
      at += instruction.is_guard_negated;
      instruction.guard = operand(tokens_[at++], function);
    }
    decode_name(tokens_[at++], instruction);
    if (instruction.opcode == Opcode::bra_) branches_.emplace_back(kernel_.code.size(), tokens_[at++]);
    else if (instruction.opcode == Opcode::call_) read_call(at, function, instruction);
    else if (instruction.opcode == Opcode::ret_) instruction.return_address = function.return_address;
    else read_operands(at, function, instruction);
    return instruction;
  }

  void read_operands(size_t& at, Function& function, Instruction& instruction) {
    size_t vector_start = 0;
    for (; tokens_[at] != ";"; ++at) {
      const Token token = tokens_[at];
      if (token == "{") vector_start = instruction.operands.size(), instruction.starts_with_vector = vector_start == 0;
      else if (token == "}") instruction.vector_size = instruction.operands.size() - vector_start;
      else if (token == "+") instruction.address_offset = number_of(tokens_[++at]);
      else if (token == "|") instruction.has_second_result = true;
      else if (token == "!") throw Error("the mock GPU does not know negated operands, in " + instruction.text);
      else if (token != "," && token != "[" && token != "]") instruction.operands.push_back(operand(token, function));
    }
    instruction.operands.resize(std::max<size_t>(instruction.operands.size(), 5));  // missing operands read as zero
  }

  // Reads `(result), name, (arguments)`.
  void read_call(size_t& at, Function& caller, Instruction& call) {
    std::vector<Variable> results, arguments;
    Function* callee = nullptr;
    if (tokens_[at][0] == '%') {
      call.is_indirect = true, call.operands = {operand(tokens_[at], caller)};
      while (tokens_[at] != ";") ++at;
      return;
    }
    for (; tokens_[at] != ";"; ++at) {
      const Token token = tokens_[at];
      if (caller.locals.contains(token)) (callee ? arguments : results).push_back(caller.locals.at(token));
      else if (token != "(" && token != ")" && token != ",") callee = &declare(token);
    }
    for (size_t k = 0; k < arguments.size(); ++k) call.arguments.push_back({arguments[k].offset, callee->parameters[k].offset, arguments[k].bytes});
    for (size_t k = 0; k < results.size(); ++k) call.results.push_back({callee->results[k].offset, results[k].offset, results[k].bytes});
    call.return_address = callee->return_address;
    calls_.emplace_back(kernel_.code.size(), callee);
  }

  Operand operand(Token token, Function& function) {
    static const std::map<Token, uint32_t> special{
        {"%tid.x", thread_index}, {"%ctaid.x", block_index}, {"%ntid.x", thread_count}, {"%nctaid.x", block_count}, {"%laneid", lane_index}};
    if (special.contains(token)) return {false, special.at(token)};
    if (std::isdigit(token[0]) || token[0] == '-') return constant(number_of(token));
    if (function.locals.contains(token)) return constant(function.locals.at(token).offset);
    if (module_.shared_variables_.contains(token)) return constant(shared_offset(token));
    if (module_.tables_.contains(token)) return constant(reinterpret_cast<uint64_t>(module_.tables_.at(token).data()));
    if (token.starts_with("_Z") || token.starts_with("__") || token.find('.') != Token::npos)
      throw Error("the mock GPU does not know the operand " + std::string(token));
    const auto [entry, is_new] = function.registers.try_emplace(token, kernel_.registers);
    kernel_.registers += is_new;
    return {false, entry->second};
  }

  Operand constant(uint64_t value) {
    const auto [entry, is_new] = constants_.try_emplace(value, kernel_.constants.size());
    if (is_new) kernel_.constants.emplace_back().fill(value);
    return {true, entry->second};
  }

  uint64_t shared_offset(Token name) {
    size_t at = module_.shared_variables_.at(name);
    if (!shared_.contains(name)) shared_.insert(read_variable(at, kernel_.shared_bytes));
    return shared_.at(name).offset;
  }

  Module& module_;
  const std::vector<Token>& tokens_;
  Kernel& kernel_;
  std::map<Token, Function> functions_;
  std::vector<Function*> order_;
  size_t decoded_ = 0;
  std::map<Token, Variable> shared_;
  std::map<uint64_t, uint32_t> constants_;
  std::vector<std::pair<size_t, Token>> branches_;  // of the current function
  std::vector<std::pair<size_t, const Function*>> calls_;
};

Module::Module(std::string text, Library library) : library_(std::move(library)) { add(std::move(text)); }

bool Module::has_function(Token name) {
  if (library_ && !functions_.contains(name)) add(library_(name));
  return functions_.contains(name);
}

void Module::add(std::string text) {
  const size_t first = tokens_.size();
  std::ranges::copy(tokenize(texts_.emplace_back(std::move(text)).c_str()), std::back_inserter(tokens_));
  tokens_.push_back(";");  // the decoder looks one token ahead
  for (size_t at = first; at + 1 < tokens_.size(); ++at) {
    size_t name = at + 1;
    if (tokens_[at] == ".target") {
      target_ = std::atoi(tokens_[name].data() + std::strlen("sm_"));
    } else if (tokens_[at] == ".entry" || tokens_[at] == ".func") {
      if (tokens_[name] == "(") name = std::find(&tokens_[name], &tokens_.back(), ")") - tokens_.data() + 1;
      functions_[tokens_[name]] = at + 1;  // a definition replaces an earlier declaration
    } else if (tokens_[at] == ".shared") {
      while (tokens_[name][0] == '.' || std::isdigit(tokens_[name][0])) ++name;
      shared_variables_[tokens_[name]] = at + 1;
    } else if (library_ && tokens_[at] == "=") {
      read_table(at - 4);
    }
  }
}

// Reads `name[size] = {elements}`. The elements are bytes, or the addresses of functions.
void Module::read_table(size_t at) {
  std::string& table = tables_[tokens_[at]];
  for (uint64_t element = at + 6; tokens_[element - 1] != "}"; element += 2) {
    if (std::isdigit(tokens_[element][0])) table += char(number_of(tokens_[element]));
    else table.append(reinterpret_cast<char*>(&element), sizeof element);
  }
  table.resize(sizeof(uint64_t) * number_of(tokens_[at + 2]));  // PTX leaves out the last zeros
}

Kernel* Module::find_kernel(const std::string& name) {
  std::lock_guard lock(mutex_);
  if (!has_function(name)) return nullptr;
  if (!kernels_.contains(name)) {
    auto kernel = std::make_shared<Kernel>();
    kernel->name = name;
    const auto decoder = std::make_shared<Decoder>(*this, *kernel);
    decoder->decode();
    if (library_) kernel->resolve = [this, decoder](uint64_t address) {
      std::lock_guard lock(mutex_);
      return decoder->call_of(address);
    };
    kernels_[name] = kernel;
  }
  return kernels_[name].get();
}

}  // namespace ptx
