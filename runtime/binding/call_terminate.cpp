// Lets a runtime from g++ 14 or later load beside an older libstdc++.
//
// These compilers call __cxa_call_terminate if an exception leaves a noexcept function, and only their own libstdc++ has
// the function. With conda's g++, for example, pip's torch has already loaded the system's libstdc++.
#include <cxxabi.h>

#include <exception>

#if defined(__GNUC__) && __GNUC__ >= 14
extern "C" void __cxa_call_terminate(void* exception) noexcept {
  if (exception != nullptr) abi::__cxa_begin_catch(exception);  // The last message then names the exception.
  std::terminate();
}
#endif
